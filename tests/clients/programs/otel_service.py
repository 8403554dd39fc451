"""A service with OpenTelemetry and nothing of Tallymark's.

It answers the calls in its argument: (customer, tokens in, tokens out).
"""

import json
import sys

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

meters, tracers = MeterProvider([PeriodicExportingMetricReader(OTLPMetricExporter())]), TracerProvider()
tracers.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
tokens = meters.get_meter("service").create_histogram("gen_ai.client.token.usage")
calls = meters.get_meter("service").create_counter("calls")
for number, (customer, *both) in enumerate(json.loads(sys.argv[1]), 1):
    with tracers.get_tracer("service").start_as_current_span(
        "chat", attributes={"customer.id": customer}
    ) as span:
        calls.add(1, {"customer.id": customer})
        for kind, count in zip(("input", "output"), both, strict=True):
            tokens.record(count, {"customer.id": customer, "gen_ai.token.type": kind})
            span.set_attribute(f"gen_ai.usage.{kind}_tokens", count)
    if number % 20 == 0:
        meters.force_flush()
