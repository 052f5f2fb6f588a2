"""The parts of TLS below `protocol/tls.py`, which is the public interface.

tls_policy     creates every context: the protocol version, the trusted CAs, and the check of the host name
pem_files      reads the TLS files, which may be pipes
certificates   certificate expiry dates; expiry_watch warns of them
reloading      follows the files of the cluster key and of TLS; tls_reloading builds the new contexts
https          follows the files of the HTTP gateway's listener
bare_tls       the TLS client of one-shot commands, which doesn't import `ssl`
"""
