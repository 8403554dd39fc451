"""Compatibility routes that implement the HTTP APIs of OpenMeter and Lago, so that those products' clients work unchanged."""
