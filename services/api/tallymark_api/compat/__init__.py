"""Routes that implement the HTTP APIs of OpenMeter and Lago, so that their clients work unchanged."""
