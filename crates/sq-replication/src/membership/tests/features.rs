//! The feature level and the recorded protection.

use sq_meta::{FEATURE_LEVEL, OwnProtection, Protection};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_new_cluster_is_at_the_latest_level_and_refuses_an_older_broker() {
    let world = World::of(2).await;
    assert_eq!(world.node(1).state().feature_level(), FEATURE_LEVEL);
    let join = Request::Join(messages::Join {
        directory: vec![7; 16],
        address: address(9),
        ..messages::Join::default()
    });
    let response = world.node(0).ask(BrokerId(1), join).await.unwrap();
    assert!(matches!(response, Response::Rejected(reason) if reason.contains("feature level")));
    assert_eq!(world.node(1).state().members().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn security_is_turned_on_and_off_by_rolling_restart_but_not_by_accident() {
    use Protection::{Authentication, Authorization, None};
    async fn start(world: &mut World, host: usize, protection: Protection, force: bool) -> bool {
        if world.nodes.contains_key(&host) {
            world.kill(host).await;
        }
        let own = OwnProtection { protection, force };
        let started = world
            .start_with(host, |config| config.protection = own)
            .await;
        started
            .inspect_err(|error| assert!(error.to_string().contains("requires authorization")))
            .is_ok()
    }
    let world = &mut World::of(3).await;
    for host in 0..3 {
        assert_eq!(world.node(0).state().required_protection(), None);
        assert!(start(world, host, Authorization, false).await);
    }
    assert!(!start(world, 3, None, false).await);
    assert_eq!(world.node(2).state().members().len(), 3);
    assert!(!start(world, 1, Authentication, false).await);
    assert!(start(world, 1, None, true).await);
    for host in [0, 2, 3] {
        assert!(start(world, host, None, false).await);
    }
}
