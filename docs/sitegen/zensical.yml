# The site's settings. `make docs` copies this file to build/, and appends the navigation.
site_name: Timeball
docs_dir: docs
site_dir: site
extra_css: [site.css]
extra:
  generator: false
theme:
  font: false # fonts would be loaded from another host
  favicon: icon.svg
  logo: icon.svg
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }
validation:
  invalid_links: true
  invalid_link_anchors: true
markdown_extensions:
  - admonition
  - attr_list
  - sane_lists
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as in a repository's web view.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
