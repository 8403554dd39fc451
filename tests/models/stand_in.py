"""A stand-in for OpenAI's and Anthropic's APIs, written from the types of their clients.

It shares no code with Tallymark. A request's header `X-Script` is JSON that says how to answer:

    customer   for whom the stand-in counts
    words      of the answer, each one token; at most the request's maximum
    dense      each byte of the prompt is a token, as in the worst case
    input      the prompt's tokens, whatever its text
    cached     which fraction of the input is read from the cache, and `written` which is written to it
    statuses   of the first attempts; "cut" hangs up instead, and "silent" never answers
    stall      after so many pieces, a stream waits until its reader hangs up; `cut` hangs up, and `error`
               sends an error
    uncounted  leaves the count out
    tool       calls the first tool, unless the request has its result
    tier       of service, in the response
    gzip       compresses the response
"""

import asyncio
import functools
import json
import zlib
from collections import Counter

from aiohttp import web

WORD = "word "


class StandIn:
    """The providers.

    Attributes:
        sent: by customer, model and kind, the tokens whose count it has sent.
        answers: the provider, the API and the document of each complete answer.
        requests: the bodies of all attempts.
    """

    def __init__(self):
        self.sent, self.answers, self.requests, self._attempts = Counter(), [], [], Counter()
        self.stalled = asyncio.Event()
        self.app = web.Application(client_max_size=2**26)
        for path, kind in {
            "chat/completions": _Chat,
            "responses": _Responses,
            "messages": _Messages,
            "embeddings": _Embeddings,
        }.items():
            self.app.router.add_post(f"/v1/{path}", functools.partial(self._answer, kind=kind))
        self.app.router.add_post("/v1/messages/count_tokens", _count_tokens)

    async def _answer(self, request, kind):
        body, text = await request.json(), request.headers.get("X-Script", "{}")
        self.requests.append(body)
        script, attempt = json.loads(text), self._attempts[text]
        self._attempts[text] += 1
        if attempt < len(script.get("statuses", ())):
            return await self._fail(request, script["statuses"][attempt])
        call = kind(body, script)
        if not body.get("stream"):
            self._count(call, call.counts)
            response = web.json_response(call.document())
            if script.get("gzip"):
                response.enable_compression(web.ContentCoding.gzip)
            return response
        packer = zlib.compressobj(wbits=31) if script.get("gzip") else None
        headers = {"Content-Type": "text/event-stream", **({"Content-Encoding": "gzip"} if packer else {})}
        response = web.StreamResponse(headers=headers)
        await response.prepare(request)

        async def write(event):
            name = f"event: {event['type']}\n" if "type" in event else ""
            data = f"{name}data: {event if isinstance(event, str) else json.dumps(event)}\n\n".encode()
            for piece in (data[:9], data[9:]):  # a network keeps no boundaries of events
                await response.write(
                    packer.compress(piece) + packer.flush(zlib.Z_SYNC_FLUSH) if packer else piece
                )

        pieces = 0
        for event, is_piece, counts in call.events():
            if pieces == script.get("error"):
                await write(call.error)
                return response
            if is_piece and pieces in (script.get("stall"), script.get("cut")):
                return await self._fail(request, "silent" if "stall" in script else "cut")
            pieces += is_piece
            self._count(call, counts)
            await write(event)
        if packer:
            await response.write(packer.flush())
        return response

    async def _fail(self, request, how):
        if how == "silent":
            self.stalled.set()
            await asyncio.Future()  # until the caller hangs up
        if how == "cut":
            request.transport.close()
            raise asyncio.CancelledError
        error = {"type": "error", "error": {"type": "api_error", "message": "a failure of the stand-in"}}
        return web.json_response(error, status=how, headers={"retry-after-ms": "1"})

    def _count(self, call, counts):
        if not call.script.get("uncounted"):
            self.sent += Counter(
                {(call.script.get("customer"), call.model, kind): counts[kind] for kind in counts}
            )
        if "output" in counts:
            self.answers.append((call.provider, call.flavor, call.document()))


async def _count_tokens(_):
    return web.json_response({"input_tokens": 7})


def _texts(value):
    if isinstance(value, str):
        return [value]
    if isinstance(value, dict):
        return [text for key in ("content", "text") for text in _texts(value.get(key))]
    return [text for one in value or () for text in _texts(one)]


class _Call:
    provider = "openai"
    error = {"error": {"type": "server_error", "message": "overloaded"}}  # noqa: RUF012

    def __init__(self, body, script):
        self.body, self.script, self.model = body, script, body["model"]
        texts = _texts(body.get("messages", body.get("input")))
        sizes = [len(text.encode()) if script.get("dense") else len(text.split()) for text in texts]
        self.input = script.get("input", sum(size + 4 for size in sizes) + 3)
        self.read, self.written = (int(self.input * script.get(key, 0)) for key in ("cached", "written"))
        most = next(
            (
                body[key]
                for key in ("max_tokens", "max_completion_tokens", "max_output_tokens")
                if key in body
            ),
            10**6,
        )
        self.output = min(script.get("words", 5), most)
        self.of_input = {
            "input": self.input - self.read - self.written,
            "cache_read": self.read,
            "cache_write": self.written,
        }
        self.counts = {**self.of_input, "output": self.output}

    def counted(self, document, usage):
        return document if self.script.get("uncounted") else {**document, "usage": usage}


class _Chat(_Call):
    flavor = "chat"

    def _head(self, kind):
        return {
            "id": "c",
            "object": kind,
            "created": 1,
            "model": self.model,
            "service_tier": self.script.get("tier", "default"),
        }

    def _usage(self):
        details = {"cached_tokens": self.read, "cache_write_tokens": self.written, "audio_tokens": 0}
        return {
            "prompt_tokens": self.input,
            "completion_tokens": self.output,
            "total_tokens": self.input + self.output,
            "prompt_tokens_details": details,
        }

    def _tool_calls(self):
        if not self.script.get("tool") or any(one["role"] == "tool" for one in self.body["messages"]):
            return None
        function = {"name": self.body["tools"][0]["function"]["name"], "arguments": "{}"}
        return [{"index": 0, "id": "t", "type": "function", "function": function}]

    def document(self):
        message = {"role": "assistant", "content": WORD * self.output}
        choices = [{"index": 0, "message": message, "finish_reason": "stop"}]
        return self.counted({**self._head("chat.completion"), "choices": choices}, self._usage())

    def events(self):
        is_counted = self.body.get("stream_options", {}).get("include_usage") and not self.script.get(
            "uncounted"
        )
        head = self._head("chat.completion.chunk") | ({"usage": None} if is_counted else {})

        def chunk(delta, reason=None):
            return {**head, "choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}

        yield chunk({"role": "assistant", "content": ""}), False, {}
        for _ in range(self.output):
            yield chunk({"content": WORD}), True, {}
        if calls := self._tool_calls():
            yield chunk({"tool_calls": calls}), False, {}
        yield chunk({}, "tool_calls" if calls else "stop"), False, {}
        if is_counted:
            yield {**head, "choices": [], "usage": self._usage()}, False, self.counts
        yield "[DONE]", False, {}


class _Embeddings(_Call):
    flavor = "embeddings"

    def __init__(self, body, script):
        super().__init__(body, {**script, "words": 0})

    def document(self):
        document = {
            "object": "list",
            "model": self.model,
            "data": [{"object": "embedding", "index": 0, "embedding": [0.5]}],
        }
        return self.counted(document, {"prompt_tokens": self.input, "total_tokens": self.input})


class _Responses(_Call):
    flavor = "responses"
    error = {"type": "error", "code": "server_error", "message": "overloaded", "sequence_number": 0}  # noqa: RUF012

    def _item(self, text):
        content = [{"type": "output_text", "text": text, "annotations": []}] if text else []
        return {"type": "message", "id": "m", "role": "assistant", "status": "completed", "content": content}

    def document(self):
        details = {"cached_tokens": self.read, "cache_write_tokens": self.written}
        usage = {
            "input_tokens": self.input, "input_tokens_details": details, "output_tokens": self.output,
            "output_tokens_details": {"reasoning_tokens": self.output // 2},
            "total_tokens": self.input + self.output,
        }  # fmt: skip
        head = {"id": "r", "object": "response", "created_at": 1, "model": self.model, "status": "completed"}
        return self.counted(
            {**head, "output": [self._item(WORD * self.output)], "service_tier": "default"}, usage
        )

    def events(self):
        begun = {**self.document(), "status": "in_progress", "output": [], "usage": None}
        yield {"type": "response.created", "response": begun}, False, {}
        yield {"type": "response.output_item.added", "output_index": 0, "item": self._item("")}, False, {}
        for _ in range(self.output):
            piece = {"item_id": "m", "output_index": 0, "content_index": 0, "delta": WORD}
            yield {"type": "response.output_text.delta", **piece}, True, {}
        yield (
            {"type": "response.output_item.done", "output_index": 0, "item": self._item(WORD * self.output)},
            False,
            {},
        )
        yield {"type": "response.completed", "response": self.document()}, False, self.counts


class _Messages(_Call):
    provider, flavor = "anthropic", "default"
    error = {"type": "error", "error": {"type": "overloaded_error", "message": "Overloaded"}}  # noqa: RUF012

    def _message(self, content, output):
        usage = {
            "input_tokens": self.of_input["input"], "cache_read_input_tokens": self.read,
            "cache_creation_input_tokens": self.written,
            "cache_creation": {"ephemeral_5m_input_tokens": self.written, "ephemeral_1h_input_tokens": 0},
            "output_tokens": output, "service_tier": "standard",
        }  # fmt: skip
        head = {"id": "m", "type": "message", "role": "assistant", "model": self.model, "stop_sequence": None}
        return self.counted(
            {**head, "content": content, "stop_reason": "end_turn" if content else None}, usage
        )

    def document(self):
        return self._message([{"type": "text", "text": WORD * self.output}], self.output)

    def events(self):
        yield {"type": "message_start", "message": self._message([], 1)}, False, self.of_input
        yield (
            {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
            False,
            {},
        )
        yield {"type": "ping"}, False, {}
        for _ in range(self.output):
            yield (
                {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": WORD}},
                True,
                {},
            )
        yield {"type": "content_block_stop", "index": 0}, False, {}
        delta = {"type": "message_delta", "delta": {"stop_reason": "end_turn", "stop_sequence": None}}
        yield (
            self.counted(delta, {"input_tokens": None, "output_tokens": self.output}),
            False,
            {"output": self.output},
        )
        yield {"type": "message_stop"}, False, {}
