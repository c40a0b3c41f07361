# The Debian and the RPM package. `make dist` sets the variables.
name: distorch
arch: ${PACKAGE_ARCH}
platform: linux
version: ${PACKAGE_VERSION}
section: science
priority: optional
maintainer: The distorch authors
description: |
  Runs one ComfyUI diffusion model across several machines.
  Each machine holds some of the model's blocks. The time per step is known
  before it runs, and how the model is cut never changes the picture.
license: Apache-2.0
contents:
  - src: ${PACKAGE_BINARY}
    expand: true
    dst: /usr/bin/distorch
    file_info: {mode: 0755}
  - src: LICENSE
    dst: /usr/share/doc/distorch/copyright
    file_info: {mode: 0644}
  - src: ${PACKAGE_LIBRARIES}
    expand: true
    dst: /usr/share/doc/distorch/LICENSES-OF-LIBRARIES.txt
    file_info: {mode: 0644}
scripts:
  postinstall: tools/packaging/after-install.sh
  preremove: tools/packaging/before-remove.sh
rpm:
  buildhost: distorch
