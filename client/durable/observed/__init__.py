"""What is inferred from frames, closures and asyncio's private state. It must not grow."""
