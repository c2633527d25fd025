"""The scenarios of `applications.py` and `debezium.py`."""
