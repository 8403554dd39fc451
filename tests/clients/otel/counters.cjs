// Two meter providers with the default resource, as two processes of a service have, whose clocks agree to the millisecond; and an observable counter.
const { OTLPMetricExporter } = require("@opentelemetry/exporter-metrics-otlp-proto");
const { MeterProvider, PeriodicExportingMetricReader } = require("@opentelemetry/sdk-metrics");

const made = () => new MeterProvider({ readers: [new PeriodicExportingMetricReader({ exporter: new OTLPMetricExporter() })] });

(async () => {
  let now = Date.now() - 60_000;
  Date.now = () => now;
  const providers = [made(), made()];
  const counters = providers.map((provider) => provider.getMeter("app").createCounter("jobs"));
  for (let step = 0; step < 20; step++) {
    for (const counter of counters) counter.add(1, { "customer.id": "acme" });
    now += 100;
    await Promise.all(providers.map((provider) => provider.forceFlush()));
  }
  providers[0].getMeter("app").createObservableCounter("rows").addCallback((result) => result.observe(500, { "customer.id": "acme" }));
  await Promise.all(providers.map((provider) => provider.shutdown()));
})();
