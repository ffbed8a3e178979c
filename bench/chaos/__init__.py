"""`timeball bench chaos`: injects faults into a real cluster under load and checks the history."""
