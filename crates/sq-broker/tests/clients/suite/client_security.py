"""Security settings for the Python adapters, from the librdkafka properties file that SQ_TEST_PROPERTIES names."""

import os
import ssl
from pathlib import Path
from typing import Any


def librdkafka_security() -> dict[str, str]:
    path = os.environ.get("SQ_TEST_PROPERTIES")
    return dict(line.split("=", 1) for line in Path(path).read_text().splitlines()) if path else {}


def python_security() -> dict[str, Any]:
    """Keyword arguments for kafka-python and aiokafka."""
    settings = librdkafka_security()
    if not settings:
        return {}
    return {
        "security_protocol": settings["security.protocol"],
        "ssl_context": ssl.create_default_context(cafile=settings["ssl.ca.location"]),
        "sasl_mechanism": settings["sasl.mechanism"],
        "sasl_plain_username": settings["sasl.username"],
        "sasl_plain_password": settings["sasl.password"],
    }
