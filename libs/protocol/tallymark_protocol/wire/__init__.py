"""The frame protocol as pure objects: frames, message encoding, and the state of one connection."""
