"""The operators and functions of the filter language, by operand type."""
