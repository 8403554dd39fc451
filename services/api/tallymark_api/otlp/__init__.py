"""Decodes OpenTelemetry exports (OTLP over HTTP), whose metrics and spans become usage."""
