# An image with your train.py and this library. First put the library's sources into the same folder:
#
#     git -C PATH_OF_YOUR_CLONE archive --format=tar.gz --prefix=gradientmail/ HEAD > gradientmail.tar.gz
#
# For CPUs:    docker build -t my-training .
# For NVIDIA:  docker build -t my-training --build-arg TORCH=https://pypi.org/simple .

# The large image has a C compiler, for the loops that make merges faster.
FROM python:3.12 AS build
COPY gradientmail.tar.gz ./
RUN pip wheel --no-deps --wheel-dir /wheels ./gradientmail.tar.gz

FROM python:3.12-slim

# On NVIDIA, Triton compiles C while it trains.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -rf /var/lib/apt/lists/*

ARG TORCH=https://download.pytorch.org/whl/cpu
RUN pip install --no-cache-dir torch==2.13.0 --index-url "$TORCH"

WORKDIR /training
COPY --from=build /wheels /wheels
RUN pip install --no-cache-dir "$(echo /wheels/*.whl)[lightning,obstore]"
COPY *.py ./

# A shell between Docker and Python would swallow the signal that ends the training.
CMD ["gradientmail", "run", "--resume", "--", "python", "train.py"]
