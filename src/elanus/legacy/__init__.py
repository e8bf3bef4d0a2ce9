"""Functions and classes of earlier releases that Elanus no longer uses. `base/compat_aliases.txt` points here."""
