"""The schedules of `put_schedule`, which follow their task through deploys (decision 0053)."""
