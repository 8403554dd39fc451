// Meters the API of a Next.js application. The runtime may end with the answer, so it is told to wait for the event.
// In Next.js 15, name the file and its function `middleware`.
import { Client } from "tallymark";

export const config = { matcher: "/api/:path*" };

export function proxy(request, context) {
  const account = request.headers.get("X-Account"); // here your application knows who has signed in
  if (!account) return new Response(null, { status: 401 });
  // A client for each request: some edge runtimes let no request wait for the work of another.
  const client = new Client(process.env.TALLYMARK_URL ?? "http://localhost:7080", { key: process.env.TALLYMARK_KEY, waitUntil: (promise) => context.waitUntil(promise) });
  client.record({ account, metric: "api_calls", properties: { route: request.nextUrl.pathname } });
  return undefined;
}
