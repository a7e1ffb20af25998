"""The client without I/O: what to send, to whom, and what an answer means.

A call is a generator. It yields effects (`effects.py`), gets back what came of each, and returns its result. Transports
carry out the effects, blocking or not, and decide nothing. The only thing taken from outside is a clock.

Reading order: `idempotency`, `wire`, `effects`, `call`, `overload`, `requests`, `pacer`, `bulk`, then
`keys`, `updates`, `batches`, `cluster`, `watching` and `leases`.
"""
