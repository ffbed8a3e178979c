"""The leader's background work: the steps of bulk actions, and notifications."""
