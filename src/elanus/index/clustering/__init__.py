"""k-means ordering and bounding spheres, used to prune segments in a vector search."""
