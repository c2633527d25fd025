"""The servers, the workload and the checks of soak.py."""
