"""The facts that this broker contributes to `streambus_client.assess_cluster`."""
