"""The blocking SDK inside other programs: web servers, job workers, green threads and signal handlers."""
