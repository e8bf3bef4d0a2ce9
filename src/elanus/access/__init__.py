"""Role-based access control (RBAC): the policy as values, and authorization decisions. No I/O."""
