"""OpenTelemetry's protocol over HTTP: metrics and spans become usage."""
