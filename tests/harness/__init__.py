"""What the Python programs of tests/suites share. `isolated` in suite.sh gives them their environment."""
