"""The default index at millions of rows. `bench.parts.millions` is its command."""
