"""The routes that receive OpenTelemetry exports and store them as usage."""
