# Installs ckptfs and etcd without root and without a compiler of the machine. In the repository, run one of:
#
#     micromamba create -y -p ~/ckptfs-env -f examples/deploy/environment.yml
#     conda env create -p ~/ckptfs-env -f examples/deploy/environment.yml
#
# The command is then ~/ckptfs-env/bin/ckptfs. To mount, the machine needs /dev/fuse and its own fusermount3.
name: ckptfs
channels: [conda-forge, nodefaults]
dependencies:
  - python>=3.14
  - gcc # pip compiles pyfuse3 and the library of the direct lane
  - libfuse3
  - pkg-config
  - etcd>=3.4
  - pip
  - pip: [../..]
variables:
  # Otherwise pip leaves out the libraries that it finds in ~/.local, which ckptfs ignores.
  PYTHONNOUSERSITE: "1"
