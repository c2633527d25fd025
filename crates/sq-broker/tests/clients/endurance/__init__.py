"""The workload and the measurements of soak.py."""
