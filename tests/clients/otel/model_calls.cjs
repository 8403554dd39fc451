// Calls of a model, directly and by an agent of the AI SDK, metered by OpenTelemetry. The argument has the calls as [customer, model].
const { OpenTelemetry } = require("@ai-sdk/otel");
const { context, propagation, trace } = require("@opentelemetry/api");
const { BaggageSpanProcessor } = require("@opentelemetry/baggage-span-processor");
const { AsyncLocalStorageContextManager } = require("@opentelemetry/context-async-hooks");
const { OTLPTraceExporter } = require("@opentelemetry/exporter-trace-otlp-http");
const { registerInstrumentations } = require("@opentelemetry/instrumentation");
const { OpenAIInstrumentation } = require("@opentelemetry/instrumentation-openai");
const { BatchSpanProcessor, TracerProvider } = require("@opentelemetry/sdk-trace");

const provider = new TracerProvider({
  spanProcessors: [new BaggageSpanProcessor((key) => key === "customer.id"), new BatchSpanProcessor({ exporter: new OTLPTraceExporter() })],
});
context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
trace.setGlobalTracerProvider(provider);
registerInstrumentations({ instrumentations: [new OpenAIInstrumentation()] }); // before `openai` is loaded

const asCustomer = (name, work) => context.with(propagation.setBaggage(context.active(), propagation.createBaggage({ "customer.id": { value: name } })), work);

const { openai } = require("@ai-sdk/openai");
const { generateText, isStepCount, registerTelemetry, tool } = require("ai");
const { OpenAI } = require("openai");
const { z } = require("zod");

registerTelemetry(new OpenTelemetry());

const tools = { weather: tool({ description: "Returns the weather.", inputSchema: z.object({}), execute: async () => "dry" }) };

(async () => {
  for (const [name, model] of JSON.parse(process.argv[2])) {
    await asCustomer(name, async () => {
      await new OpenAI().chat.completions.create({ model, messages: [{ role: "user", content: name }] });
      await generateText({ model: openai.chat(model), prompt: name, tools, stopWhen: isStepCount(3) });
    });
  }
  await provider.shutdown();
})();
