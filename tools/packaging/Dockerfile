# distorch in an image that has Python with PyTorch, for GPU nodes of those who want one
# image. NOT BUILT HERE: no test of this repository builds it. The Helm chart does not
# need it, since an init container brings the program into the image with PyTorch.
#
# DIR has the release's archives, or those of `make dist`:
#
#   docker build -f tools/packaging/Dockerfile --build-arg BASE=pytorch/pytorch:TAG -t distorch-gpu DIR
ARG BASE
FROM ${BASE}
ARG TARGETARCH
ADD distorch-linux-${TARGETARCH}.tar.gz /opt/
RUN ln -s /opt/distorch/distorch /usr/local/bin/distorch && mkdir -p /var/lib/distorch && chown 65532:65532 /var/lib/distorch
ENV DISTORCH_DATA_DIR=/var/lib/distorch
USER 65532:65532
ENTRYPOINT ["/opt/distorch/distorch"]
