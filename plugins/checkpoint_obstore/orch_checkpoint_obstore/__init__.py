"""An orch checkpoint store for Amazon S3, Google Cloud Storage and Azure Blob Storage."""
