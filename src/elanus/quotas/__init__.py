"""Rate limits and disk quotas as values, and the decision whether a request fits within them. No I/O."""
