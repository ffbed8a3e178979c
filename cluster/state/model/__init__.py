"""Jobs, executions and attempts, and pure rules about them."""
