"""The Milvus wire protocol: decodes client requests for the proxy and encodes its replies.

No other package knows Milvus's protobuf messages.
"""
