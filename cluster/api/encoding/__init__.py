"""Wire encodings: JSON and MessagePack, ids, timestamps and payloads."""
