"""The default serializers, which convert pydantic models, dataclasses and msgspec structs to JSON without loss."""
