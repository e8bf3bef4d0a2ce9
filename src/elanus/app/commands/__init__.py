"""The subcommands of `elanus`. `*_args` modules declare flags and import the implementation on demand."""
