use std::path::Path;

use anyhow::Result;
use sq_sim::OsFileSystem;

use crate::{Credentials, Overrides, Properties, properties};

/// As if the file were beside `secrets.properties`.
async fn resolve(text: &str) -> Result<Properties> {
    let mut file = Properties::parse(text)
        .unwrap()
        .at(Path::new("src/tests/client"));
    file.resolve(&OsFileSystem::inline(), |name| {
        (name == "SET").then(|| "Hunter\"2".into())
    })
    .await?;
    Ok(file)
}

#[tokio::test]
async fn references_are_resolved_once() {
    for (value, expected) in [
        ("}<${env:SET}${env::SET}>", "}<Hunter\"2Hunter\"2>"),
        ("${file:secrets.properties:a}", "${env:SET}"),
        ("${directory:.:secrets.properties}", "a=${env:SET}"),
        (
            "${e:SET}\nconfig.providers.e.class=a.EnvVarConfigProvider",
            "Hunter\"2",
        ),
        ("${a:b}${env\ngroup.id=${env:UNSET}", "${a:b}${env"),
    ] {
        let file = resolve(&format!("sasl.password={value}")).await.unwrap();
        assert_eq!(file.sasl("password").unwrap(), expected);
    }
}

#[tokio::test]
async fn errors_name_the_reference_and_not_its_value() {
    for (text, expected) in [
        (
            "sasl.password=${env:UNSET}",
            "sasl.password: ${env:UNSET}: the variable is not set",
        ),
        (
            "sasl.password=${file:secrets.properties:b}",
            "lacks that key",
        ),
        (
            "sasl.password=${v:a}\nconfig.providers.v.class=Vault",
            "has only the file",
        ),
        (
            "sasl.password=${env:SET}\nconfig.providers.env.param.allowlist.pattern=SE",
            "allowlist",
        ),
        (
            "sasl.password=${file:a/../b:c}\nconfig.providers.file.param.allowed.paths=a",
            "allowed.paths",
        ),
        ("security.protocol=${env:SET}", "invalid value"),
        (
            "sasl.username=a\nsasl.mechanism=${env:SET}",
            "invalid value",
        ),
        (
            "ssl.ca.location=${env:SET}",
            "[hidden]: no such file; check the references in ssl.ca.location",
        ),
        ("ssl.ca.location=~/${env:SET}", "[hidden]: "),
    ] {
        let (fs, overrides) = (OsFileSystem::inline(), Overrides::default());
        let loading = async {
            Credentials::load(
                &resolve(text).await?,
                &overrides,
                &fs,
                0,
                |_, _| Ok(String::new()),
                drop,
            )
            .await
        };
        let error = format!("{:#}", loading.await.unwrap_err());
        assert!(
            error.contains(expected) && !error.contains("unter"),
            "{error}"
        );
    }
    let file = resolve("bootstrap.servers=a:1,${env:SET}:1\nsasl.username=${env:SET}")
        .await
        .unwrap();
    assert_eq!(
        file.provided().hide(r#"a:1, hunter"2:1 as "Hunter\"2""#),
        "a:1, [hidden]:1 as [hidden]"
    );
}

#[test]
fn a_relative_path_falls_back_to_the_files_directory() {
    let path = |name| {
        let file = Properties::parse(&format!("ssl.ca.location={name}"))
            .unwrap()
            .at(Path::new("../../client"));
        file.source(properties::CA).unwrap().path
    };
    assert_eq!(
        path("Cargo.toml"),
        std::path::absolute("Cargo.toml").unwrap()
    );
    assert_eq!(path("ca.pem"), Path::new("../../ca.pem"));
}
