"""Lists librdkafka's broker tests, and the reason for each one that is not run."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from .build import BUILD

# Entries are test numbers, optionally followed by a subtest, or whole case names.
EXCLUDED = {
    "contacts an address other than the broker": ("0016", "0019", "0126"),
    "needs a TLS or SASL listener, which this runner does not set up": ("0097", "0135", "0142"),
    "expects a resource without ACLs to be open": ("0081 do_test_DescribeConsumerGroups_with_authorized_ops",),
    "alters a Kerberos setting of the broker": ("0081 do_test_AlterConfigs", "0081 do_test_IncrementalAlterConfigs"),
    "expects eager rebalances, which KIP-848 does not have": ("0045 noautocreate consumer",),
    "skips itself while sasl.mechanism has its default value": ("0113 o_java_interop",),
    "uses only librdkafka's mock broker": ("0139", "0150"),
    "disabled by librdkafka as a known issue": ("0028", "0047"),
    "skips itself on Kafka 4, which has no message format v1": ("0092",),
}
# Tests of which only the subtests that match a filter run, and why the others do not.
PARTIAL = {
    "0045 consumer": ("many_updates", "a regex subtest expects Kafka's delay in resolving a pattern"),
}
NEEDS_THREE_BROKERS = ("0098", "0103", "0107", "0111")
# These get three brokers in three racks, whatever the number of nodes.
NEEDS_RACKS = ("0101",)
# Tests that librdkafka runs under only one group protocol.
ONLY_PROTOCOL = {
    "0081 do_test_DescribeConsumerGroups": "classic",
    "0084": "classic",
    "0113 g_incremental_assign_call_eager": "classic",
    "0132": "classic",
}
# The Kafka version that the tests are told to expect.
KAFKA_VERSION = "4.1.0"
# Tests that run with authorization on: as a super user, and with access to everything that they do not deny.
MANAGES_ACLS = ("0081 do_test_CreateAcls", "0081 do_test_DescribeAcls", "0081 do_test_DeleteAcls")
EXPECTS_DENIALS = ("0109", "0115", "0119")
# Run one subtest at a time, so that an excluded subtest does not exclude the others. The value calls the subtests.
SPLIT = {
    "0011": "main_0011_produce_batch",
    "0081": "do_test_apis",
    "0113": "main_0113_cooperative_rebalance",
    "0137": "main_0137_barrier_batch_consume",
}
# Left out by --quick: these are slow, or assert timings that a busy machine misses.
# 0115 expects produce() to return before the broker has answered its metadata request.
NOT_QUICK = re.compile(
    r"00(01|26|33 classic|38|55|60|75|76|77|82|84|86|88|89|91|93|94|98)|01(02|14|15|23|25|27)|0113 [tu]_"
)
USES_GROUPS = re.compile(r"subscribe|commit|consume_msgs_easy")


@dataclass(frozen=True)
class Case:
    number: str
    subtest: str
    scenario: str
    protocol: str

    @property
    def test(self) -> str:
        return f"{self.number} {self.subtest}".strip()

    @property
    def name(self) -> str:
        return " ".join(part for part in (self.test, self.scenario, self.protocol) if part != "default")

    @property
    def partial(self) -> tuple[str, str] | None:
        return PARTIAL.get(self.name) or PARTIAL.get(self.test)

    @property
    def subtest_filter(self) -> str:
        return self.partial[0] if self.partial else self.subtest and f"{self.subtest}:"

    def exclusion(self, nodes: int) -> str | None:
        if self.number in NEEDS_THREE_BROKERS and nodes < 3:
            return "needs three brokers"
        return next((reason for reason, tests in EXCLUDED.items() if {self.test, self.name} & set(tests)), None)


def broker_tests() -> list[tuple[str, str]]:
    """Reads the number and scenario of each test that needs a broker from the runner's own table."""
    table = (BUILD / "tests" / "test.c").read_text().split("struct test tests[]")[1].split("{NULL}")[0]
    entries = (entry for entry in table.split("_TEST(")[1:] if not re.search("TEST_F_(LOCAL|MANUAL)", entry))
    return sorted({(entry.strip()[:4], "noautocreate" if "noautocreate" in entry else "default") for entry in entries})


def subtests(source: str, caller: str) -> list[str]:
    bodies = dict(re.findall(r"^(?:static void |int )?(\w+)\([^;{]*\{(.*?)^}", source, re.MULTILINE | re.DOTALL))
    called = dict.fromkeys(re.findall(r"(\w+)\(", bodies[caller]))
    return [name for name in called if "SUB_TEST" in bodies.get(name, "")]


def cases() -> Iterator[Case]:
    for number, scenario in broker_tests():
        (path,) = (BUILD / "tests").glob(f"{number}-*.c*")
        source = path.read_text()
        protocols = ("classic", "consumer") if USES_GROUPS.search(source) else ("classic",)
        for subtest in subtests(source, SPLIT[number]) if number in SPLIT else [""]:
            for protocol in protocols:
                case = Case(number, subtest, scenario, protocol)
                if ONLY_PROTOCOL.get(case.test, protocol) == protocol:
                    yield case


def quick(nodes: int) -> list[Case]:
    """Each quick test under one protocol. The protocols take turns."""
    by_test: dict[tuple[str, str], list[Case]] = {}
    for case in cases():
        if not NOT_QUICK.match(case.name) and not case.exclusion(nodes):
            by_test.setdefault((case.test, case.scenario), []).append(case)
    return [each[turn % len(each)] for turn, each in enumerate(by_test.values())]
