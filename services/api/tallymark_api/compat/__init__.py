"""The HTTP APIs of OpenMeter and Lago, for programs that use those products' clients."""
