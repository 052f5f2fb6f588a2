"""The HTTP gateway, `raftkv http`: a stateless process that serves docs/using/http.md through the public SDK.

    server        the listener, and the shutdown
    connection    the limits of one connection, added to uvicorn's protocol
    app           the steps of every request: browser checks, the login, the handler, and sending the reply
    logins        who is served, and one SDK client for each caller's credentials
    cluster       the controllers' current addresses, and the authentication mode
    operations    the table of all operations, which drives both `app` and `openapi`
    messages      the types of queries, bodies and replies; `decoding` fills them in
    exchange      what a handler gets and returns, and its share of the `limits`
    keys, ranges, transactions, watches    the handlers
    problems      the status and code of each error

It must never act with credentials of its own, and never report "nothing was written" for a write that may apply.
"""
