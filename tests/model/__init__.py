"""A black-box test that compares real servers and clients with a model, which shares no code with them.

A seed chooses the features (`config`) and a sequence of `operations`. After each, `reads` compares new and repeated
reads with the model (`state`, `filters`). To cover a new feature, add a function with `@operation`.

A long read is a query that is repeated at its timestamp after later operations.

BM25 scores are compared with those of a second collection (`joined_text`).

Not modelled: struct arrays, and a collection's TTL that expires only some of its rows.
"""
