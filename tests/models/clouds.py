"""A stand-in for Gemini, and for Claude and GPT in the clouds, written from their providers' references.

Each answer has three words, and the counts below. It shares no code with Tallymark.
"""

import asyncio
import base64
import json
import re
import struct
import zlib

from aiohttp import web
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from .conftest import CLAUDE, GEMINI, GPT

INPUT, OUTPUT = 1_000, 200
WORDS = ("one ", 'two}"\\ ', "três")
SECRET = "made-up"


def aws_message(payload, more_headers=b"", **headers):
    block = more_headers
    for key, text in headers.items():
        name = f":{key}-type".encode()
        block += bytes([len(name)]) + name + struct.pack(">BH", 7, len(text)) + text.encode()
    body = json.dumps(payload).encode()
    data = struct.pack(">II", 16 + len(block) + len(body), len(block))
    data += zlib.crc32(data).to_bytes(4) + block + body
    return data + zlib.crc32(data).to_bytes(4)


def aws_chunks(events):
    payloads = ({"bytes": base64.b64encode(json.dumps(one).encode()).decode(), "p": "abc"} for one in events)
    return [aws_message(one, event="chunk", content="application/json", message="event") for one in payloads]


def sent_events(end):
    def framed(event):
        name = f"event: {event['type']}{end}" if "type" in event else ""
        return f"{name}data: {json.dumps(event)}{end}{end}".encode()

    return lambda events: [*map(framed, events)]


def array(events):
    items = [(",\r\n" if index else "[") + json.dumps(one, indent=2) for index, one in enumerate(events)]
    return [one.encode() for one in [*items, "]"]]


FRAMINGS = {
    "LF": sent_events("\n"),
    "CRLF": sent_events("\r\n"),
    "CR": sent_events("\r"),
    "lines": lambda events: [json.dumps(one).encode() + b"\n" for one in events],
    "array": array,
    "AWS": aws_chunks,
}


def gemini():
    def answer(text, *, is_last):
        candidate = {"content": {"role": "model", "parts": [{"text": text}]}}
        usage = {"promptTokenCount": INPUT, "totalTokenCount": INPUT}
        if is_last:
            candidate["finishReason"] = "STOP"
            usage |= {
                "candidatesTokenCount": 3,
                "thoughtsTokenCount": OUTPUT - 3,
                "totalTokenCount": INPUT + OUTPUT,
            }
        return {"candidates": [candidate], "usageMetadata": usage, "modelVersion": GEMINI}

    return answer("".join(WORDS), is_last=True), [answer(one, is_last=one == WORDS[-1]) for one in WORDS]


def claude():
    head = {"id": "m", "type": "message", "role": "assistant", "model": CLAUDE, "content": []}
    usage = {"input_tokens": INPUT, "output_tokens": OUTPUT}
    return {**head, "content": [{"type": "text", "text": "".join(WORDS)}], "usage": usage}, [
        {"type": "message_start", "message": {**head, "usage": {**usage, "output_tokens": 1}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *(
            {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": one}}
            for one in WORDS
        ),
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": OUTPUT}},
        {"type": "message_stop"},
    ]


def gpt():
    """The count comes unasked."""
    head = {"id": "c", "created": 1, "model": GPT}
    counted = {**head, "usage": {"prompt_tokens": INPUT, "completion_tokens": OUTPUT}}
    last = {"index": 0, "finish_reason": "stop"}
    return {**counted, "choices": [{**last, "message": {"role": "assistant", "content": "".join(WORDS)}}]}, [
        *({**head, "choices": [{"index": 0, "delta": {"content": one}}]} for one in WORDS),
        {**counted, "choices": [{**last, "delta": {}}]},
    ]


class Clouds:
    """The providers.

    Attributes:
        requests: the bodies of all attempts.
        status: returns the status for a body.
        redirects: the target of a path.
        framing, content_type: of streams, in place of the provider's own.
        going_on: while it isn't set, an answer waits; a stream after its first event.
        waiting: is set when an answer has reached that point.
    """

    def __init__(self):
        self.url, self.requests, self.status, self.redirects = "", [], lambda _: 200, {}
        self.framing = self.content_type = None
        self.going_on, self.waiting = asyncio.Event(), asyncio.Event()
        self.going_on.set()

    async def answer(self, request):
        data, path = await request.read(), request.path
        if path in self.redirects:
            return web.Response(status=307, headers={"Location": self.redirects[path]})
        self.requests.append(body := json.loads(data))
        if (status := self.status(body) if _is_signed_rightly(request, data) else 403) != 200:
            return web.json_response({"error": {"message": "refused"}}, status=status)
        if re.search("count.?tokens", path, re.IGNORECASE):
            return web.json_response({"totalTokens": 7, "inputTokens": 7, "input_tokens": 7})
        document, events = gemini() if GEMINI in path else gpt() if "completions" in path else claude()
        if "stream" not in path and body.get("stream") is not True:
            await self._pause()
            return web.json_response(document)
        is_aws = path.endswith("/invoke-with-response-stream")
        usual = "application/vnd.amazon.eventstream" if is_aws else "text/event-stream"
        response = web.StreamResponse(headers={"Content-Type": self.content_type or usual})
        await response.prepare(request)
        for frame in FRAMINGS[self.framing or ("AWS" if is_aws else "CRLF")](events):
            await response.write(frame)
            await self._pause()
        return response

    async def _pause(self):
        self.waiting.set()
        await self.going_on.wait()


def _is_signed_rightly(request, data):
    pattern = r"AWS4.*/([^/]+)/([^/]+)/aws4_request, SignedHeaders=(.+), Signature=(\w+)"
    if not (found := re.fullmatch(pattern, request.headers.get("Authorization", ""))):
        return True
    region, service, names, signature = found.groups()
    headers = {name: request.headers[name] for name in names.split(";")}
    signed = AWSRequest("POST", f"http://{request.host}{request.raw_path}", headers, data)
    signed.context["timestamp"] = request.headers["X-Amz-Date"]
    signer = SigV4Auth(Credentials(SECRET, SECRET), service, region)
    return signature == signer.signature(
        signer.string_to_sign(signed, signer.canonical_request(signed)), signed
    )
