"""What commands print.

results             the result types of commands
forms               formats a result as plain text, JSON or a table
differences         the same for Diff
json_values         indents and colours JSON values
reports             tables that fit a window, with sentences below them
printers            writes results to standard output, and notices and errors to standard error
backpressure        waits for the reader of standard output without blocking the event loop
progress            progress bars on standard error
folding             wraps lines to the terminal width
"""
