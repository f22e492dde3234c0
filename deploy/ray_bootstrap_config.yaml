# An empty cluster file for the image: see the Dockerfile.
{}
