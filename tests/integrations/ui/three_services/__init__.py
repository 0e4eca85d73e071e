"""Three services in production: shop publishes to billing, and billing to ledger."""
