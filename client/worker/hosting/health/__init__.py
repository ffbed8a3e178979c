"""The health endpoint and the metrics of a worker. Nothing here runs unless it has an address.

probe     observes one worker process, and makes `Report`s
server    adds up the reports of all processes, and serves them over HTTP
metrics   the counters, and their Prometheus format
"""
