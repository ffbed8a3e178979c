"""The Raft algorithm: elections, replication, commitment and linearizable reads."""
