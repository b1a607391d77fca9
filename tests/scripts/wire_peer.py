"""A learner by docs/internals/wire-format.md alone, without Atoll: `wire_peer.py HOST PORT` joins a run of one
fragment in fp32, hands in its work until something of it is merged, and leaves."""

import hashlib
import queue
import sys
import threading

import grpc
import msgspec
import numpy as np
from blake3 import blake3

pack = msgspec.msgpack.encode
unpack = msgspec.msgpack.decode
outbox = queue.Queue()
settled = threading.Event()
merged = threading.Event()
closed = 0


def say(kind, **body):
    outbox.put(pack({"messages": [[kind, body]]}))


def transfer(**request):
    messages = [{"run_id": run["run_id"], "session": session}, request]
    return unpack(list(channel.stream_stream("/atoll.Bulk/Transfer")(map(pack, messages)))[-1])


def upload(seq, data):
    transfer(upload={"fragment": 0, "seq": seq, "chunk": {"data": data}, "seal": blake3(data).digest(length=16)})


def train(steps=0, seq=0):
    while not merged.wait(0.2):  # here are run["interval"] steps of 100 tokens each, which move the weights by 0.5
        steps += run["interval"]
        counters = {"steps": steps, "tokens": 100 * steps, "loss_sum": 250.0 * steps}
        if settled.is_set():  # nothing of ours is on its way
            settled.clear()
            seq = seq + 1
            work = {"own_step": steps, "c_steps": steps, "c_tokens": 100 * steps, "counters": counters}
            say("Announce", seq=seq, fragment=0, slot=closed + 1, anchor=anchor, size_bytes=16, **work)
            upload(seq, np.full(4, 0.5, "<f4").tobytes())
        say("Report", counters=counters)
    say("Leave", reason=["finished"], counters=counters, timings={})
    outbox.put(None)


tensors = [{"name": "w", "shape": [4], "dtype": "float32"}]
fingerprint = hashlib.blake2b(b"w float32[4]", digest_size=16).hexdigest()
say("Hello", protocol=29, run_id="", name="peer", generation=0, fingerprint=fingerprint, tensors=tensors)
channel = grpc.insecure_channel(":".join(sys.argv[1:]))
control = channel.stream_stream("/atoll.Control/Session")
for kind, body in (message for envelope in control(iter(outbox.get, None)) for message in unpack(envelope)["messages"]):
    closed = body["slot"] if kind in ("Welcome", "Pace") else closed
    if kind == "Welcome":
        run = dict(body["settings"])
        session = ["peer", body["generation"]]
    elif kind == "SeedRequest":
        upload(0, np.zeros(4, "<f4").tobytes())
    elif kind == "Outcome":
        settled.set()
    elif kind == "UpdateReady" and body["merged"]["seq"]:
        merged.set()
    elif kind == "UpdateReady" and not body["slot"]:
        part = transfer(download={"fragment": 0, "version": body["version"], "size_bytes": 16})
        theta = np.frombuffer(part["chunk"]["data"], "<f4")
        anchor = part["download"]["version"]
        say("Report", counters={})
        settled.set()
        threading.Thread(target=train).start()
