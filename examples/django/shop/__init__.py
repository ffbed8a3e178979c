"""An application with a model, a task and two views."""
