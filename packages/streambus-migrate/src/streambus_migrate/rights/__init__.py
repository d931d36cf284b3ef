"""Access rights: ``acls`` turns Kafka's ACLs into grants, ``users`` finds the users."""
