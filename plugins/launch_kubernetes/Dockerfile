# An example image for `orch run --on kubernetes`. It has not been built or tested.
# Copy this file next to your script and its requirements.txt. URL is the address of orch's repository:
#
#     docker build --build-arg ORCH_URL=URL --tag registry/vision .

# PyTorch's wheels for x86-64 contain the CUDA libraries, and the node supplies the driver.
FROM python:3.12-slim

# pip needs git, and torch.compile needs a compiler.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends git g++ \
    && rm -rf /var/lib/apt/lists/*

# Install the same version of orch as on the submitting host (URL@COMMIT), and every plugin that the job uses.
ARG ORCH_URL
ARG ORCH_EXTRAS=all
COPY requirements.txt /tmp/
RUN pip install --no-cache-dir --requirement /tmp/requirements.txt "orch-core[${ORCH_EXTRAS}] @ git+${ORCH_URL}"

# The script comes from --send-folder or from a volume. orch sets the container's command.
RUN useradd --create-home --uid 1000 trainer
USER 1000
WORKDIR /home/trainer
