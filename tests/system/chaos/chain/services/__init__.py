"""The services shop, billing and bank, as a user would write them: no message has a chosen id."""
