kind: manual
description: Runs commands in that root file system, and installs what they make.
build-depends:
- base.bst
sources:
- kind: local
  path: source
config:
  build-commands:
  - cat source.txt >built.txt
  - seq 1 1000000 >large.txt
  install-commands:
  - mkdir -p "%{install-root}/usr/share/made/empty" "%{install-root}/usr/bin"
  - cp built.txt large.txt "%{install-root}/usr/share/made"
  - ln -s built.txt "%{install-root}/usr/share/made/link.txt"
  - printf '#!/bin/sh\necho a tool\n' >"%{install-root}/usr/bin/tool"
  - chmod 755 "%{install-root}/usr/bin/tool"
  # The action sees its input root as /.
  - pwd >"%{install-root}/usr/share/made/where.txt"
