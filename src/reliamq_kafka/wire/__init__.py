"""The layer over aiokafka: clients, requests, and the formats of records and offset commits."""
