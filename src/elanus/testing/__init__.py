"""Test tools shipped with the package: conformance suites, fakes, harnesses, the simulator and a pytest plugin."""
