"""The HTTP API of OpenMeter, for programs that were written for it."""
