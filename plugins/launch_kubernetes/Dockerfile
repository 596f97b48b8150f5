# An example image for `orch run --on kubernetes`. orch's tests do not build it.
# Copy this file next to your script and its requirements.txt. URL is the address of orch's repository:
#
#     docker build --build-arg ORCH_URL=URL --tag registry/vision .

# PyTorch's wheels for x86-64 contain the CUDA libraries, and the node supplies the driver.
FROM python:3.14-slim

# pip needs git, torch.compile needs a compiler, and NCCL needs the verbs libraries for InfiniBand.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends git g++ libibverbs1 ibverbs-providers \
    && rm -rf /var/lib/apt/lists/*

# A pod needs kubectl to replace lost pods, and to run `orch run` itself. Stay within one minor version of the cluster.
COPY --from=registry.k8s.io/kubectl:v1.34.0 /bin/kubectl /usr/local/bin/kubectl

# Install the same version of orch as on the submitting host (URL@COMMIT), and every plugin that the job uses.
ARG ORCH_URL
ARG ORCH_EXTRAS=all,examples
COPY requirements.txt /tmp/
RUN pip install --no-cache-dir --requirement /tmp/requirements.txt "orch-core[${ORCH_EXTRAS}] @ git+${ORCH_URL}"

# The script comes from --send-folder or from a volume, which user 1000 must be able to write to.
# orch sets the container's command.
RUN useradd --create-home --uid 1000 trainer
USER 1000
WORKDIR /home/trainer
