"""Client properties for the files of `keystores.sh`. Each case adds lines to a file that works."""

import re
from pathlib import Path

STORE, KEY, LOGIN = "store-secret", "key-secret", "login-secret"
VARIABLES = {"STORE_PASSWORD": STORE, "LOGIN_PASSWORD": LOGIN}
NO_HOST_CHECK = "ssl.endpoint.identification.algorithm=\n"
PROVIDERS = "config.providers=file,env,dir\n" + "".join(
    f"config.providers.{name}.class=org.apache.kafka.common.config.provider.{kind}ConfigProvider\n"
    for name, kind in (("file", "File"), ("env", "EnvVar"), ("dir", "Directory"))
)
# Each can be a client's or a broker's.
KEY_STORES = (
    *("ec.p12", "rsa.p12", "legacy.p12", "chain.p12", "chain.jks", "ec.jceks", "manual.jks", "v1.p12"),
    *("marked-ca.p12", "cn-only.p12", "self.p12", "self-v1.p12", "keytool-rsa.p12", "keytool-p256.jks"),
    *("keytool-p384.p12", "keytool-p521.p12", "keytool-ed25519.p12"),
)
TYPES = {".p12": "PKCS12", ".jks": "JKS", ".jceks": "JCEKS"}


def store(kind: str, name: str, password: str | None = STORE) -> str:
    """`@` stands for the directory of the files."""
    lines = f"ssl.{kind}.location=@/{name}\nssl.{kind}.type={TYPES.get(Path(name).suffix, 'PEM')}\n"
    return lines if password is None else f"{lines}ssl.{kind}.password={password}\n"


TRUST, OWN = store("truststore", "all-cas.pem", None), store("keystore", "ec.both", None)
KEY_PASSWORD = f"ssl.key.password={KEY}\n"


def login(address: str, options: str) -> str:
    return (
        f"{TRUST}bootstrap.servers={address}\nsecurity.protocol=SASL_SSL\nsasl.mechanism=PLAIN\n"
        f"sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required {options}\n"
    )


def accepted_by_java(files: Path, sasl_address: str) -> dict[str, str]:
    def inline(key: str, name: str, label: str) -> str:
        [block] = re.findall(rf"(?s)-----BEGIN {label}.*-----END {label}-----", (files / name).read_text())
        return f"ssl.{key.split('.', maxsplit=1)[0]}.type=PEM\nssl.{key}=" + block.replace("\n", " \\\n  ") + "\n"

    keys = {
        **{name: store("keystore", name) for name in (*KEY_STORES, "aliases.p12", "aliases.jks")},
        **{name: store("keystore", name, None) + KEY_PASSWORD for name in ("pbes1.pem", "md5.pem")},
        "pem": OWN,
        "empty-password": store("keystore", "empty-password.p12", ""),
        "key-password": store("keystore", "key-password.jks") + KEY_PASSWORD,
        "p12-called-jks": store("keystore", "ec.p12") + "ssl.keystore.type=JKS",
        "jks-called-p12": store("keystore", "chain.jks") + "ssl.keystore.type=PKCS12",
        "no-type": f"ssl.keystore.location=@/ec.p12\nssl.keystore.password={STORE}",
        "inline-key": inline("keystore.key", "ec.key", "PRIVATE KEY")
        + inline("keystore.certificate.chain", "ec.pem", "CERTIFICATE"),
        "inline-encrypted-key": inline("keystore.key", "pbes1.pem", "ENCRYPTED PRIVATE KEY")
        + inline("keystore.certificate.chain", "rsa.pem", "CERTIFICATE")
        + KEY_PASSWORD,
        "file-provider": PROVIDERS + store("keystore", "ec.p12", "${file:@/secrets:store}"),
        "env-provider": PROVIDERS + store("keystore", "ec.p12", "${env:STORE_PASSWORD}"),
        "directory-provider": PROVIDERS + store("keystore", "ec.p12", "${dir:@:store.password}"),
        "relative": PROVIDERS + (TRUST + store("keystore", "ec.p12", "${file:secrets:store}")).replace("@/", ""),
        "crlf": "! note\r\n" + store("keystore", "chain.jks").replace("=", " : ").replace("\n", " \r\n"),
        "no-host-check": OWN + NO_HOST_CHECK,
    }
    cas = {
        **{name: store("truststore", name) for name in ("trust.jks", "trust.p12")},
        **{f"no-password-{name}": store("truststore", name, None) for name in ("trust.jks", "open-trust.p12")},
        "key-store-as-trust-store": store("truststore", "manual.jks"),
        "inline-ca": inline("truststore.certificates", "ca.pem", "CERTIFICATE"),
    }
    admin = f'username="admin" password="{LOGIN}";'
    return {
        **{name: TRUST + lines for name, lines in keys.items()},
        **{name: OWN + lines for name, lines in cas.items()},
        "jaas-block-comment": login(sasl_address, f'/* username="old" password="old" */ \\\n  {admin}'),
        "jaas-line-comment": login(sasl_address, f'// password="old" \\n {admin} // user="x"'),
        "jaas-provider": PROVIDERS + login(sasl_address, admin.replace(LOGIN, "${env:LOGIN_PASSWORD}")),
        "trust-store-as-key-store": login(sasl_address, admin) + store("keystore", "trust.jks"),
    }


# Java's verdict on these depends on its version, or they are for librdkafka.
ALSO_ACCEPTED = {
    "pbes2": TRUST + store("keystore", "pbes2.pem", None) + KEY_PASSWORD,
    "traditional": TRUST + store("keystore", "traditional.pem", None) + KEY_PASSWORD,
    "unicode-password": TRUST + store("keystore", "unicode.p12", r"p\u00e4ssw\u00f6rd"),
    "openssl-trust-store": OWN + store("truststore", "openssl-trust.p12"),
    "librdkafka": f"ssl.ca.location=ca.pem\nssl.certificate.location=ec.pem\nssl.key.location=pbes2.pem\n{KEY_PASSWORD}",
}
# Java refuses these too. Each has a pattern for sq's error.
REFUSED = {
    "wrong-password": (
        TRUST + store("keystore", "ec.p12", KEY),
        "ec.p12: the password is wrong.*ssl.keystore.password",
    ),
    "no-key-password": (TRUST + store("keystore", "key-password.jks"), "key-password.jks: .*ssl.key.password"),
    "wrong-trust-password": (OWN + store("truststore", "trust.jks", KEY), "trust.jks: .*ssl.truststore.password"),
    "untrusted": (OWN + store("truststore", "other-ca.pem", None) + NO_HOST_CHECK, "trusted CA.*other-ca.pem"),
    "no-variable": (TRUST + PROVIDERS + store("keystore", "ec.p12", "${env:UNSET}"), "no-variable.*UNSET.* not set"),
}
