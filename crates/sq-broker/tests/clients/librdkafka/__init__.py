"""Builds and selects librdkafka's broker tests for `librdkafka_tests.py`."""
