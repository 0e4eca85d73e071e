"""Opens connections to database servers: credentials, TLS, host lists, lost servers and full ones."""
