"""The asyncio layer of the frame protocol, shared by all clients and servers.

It wraps the sans-I/O `Connection`. `addresses.open_link` creates a `link.Link`, over which a client sends
requests. `endpoint.FramedProtocol` is the common base of the client and server ends.
"""
