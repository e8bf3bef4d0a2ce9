"""Administrative operations on whole stores: backup, restore, migration, catalog rebuild."""
