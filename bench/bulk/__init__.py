"""The cases, searches and transfers of the part `bulk`."""
