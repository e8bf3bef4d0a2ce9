"""The data node: runs compactions, index builds and imports. It only ever writes new files."""
