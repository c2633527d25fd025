"""The disks, the load and the checks of power_cuts.py."""
