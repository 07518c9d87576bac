# Builds the images that have a directory here. build.sh sources this file, and provides $here, $layout and $work.
#
# NAME/recipe.bash is sourced to fill the image's root directory, $root. Its own directory is $recipe. It sets the array
# `config` to options of `umoci config`. If the directory has a pom.xml, the image starts from a layer with Java 17.
# shellcheck shell=bash disable=SC2154

# Adds the image `java` to the layout, unless it is there.
java_layer() {
  ! grep -qx java < <(umoci ls --layout "$layout") || return 0
  umoci unpack --image "$layout:base" "$work/java"
  install "$work/java/rootfs" openjdk-17-jre-headless procps
  slim "$work/java/rootfs"
  umoci repack --image "$layout:java" "$work/java"
  rm -rf "$work/java"
}

# Downloads the run-time dependencies of the recipe's pom.xml. Usage: maven_jars DIRECTORY
maven_jars() {
  mvn --batch-mode --quiet --file "$recipe/pom.xml" dependency:copy-dependencies -DincludeScope=runtime \
    -DoutputDirectory="$1" -DmarkersDirectory="$work/markers" >"$work/log" 2>&1 || unfetched
}

build_recipe() {
  local name=$1 root=$work/$1/rootfs recipe=$here/recipes/$1 parent=base config=()
  if [[ -f $recipe/pom.xml ]]; then
    java_layer
    parent=java
  fi
  umoci unpack --image "$layout:$parent" "$work/$name"
  # shellcheck source=/dev/null
  source "$recipe/recipe.bash"
  slim "$root"
  umoci repack --image "$layout:$name" "$work/$name"
  umoci config --image "$layout:$name" "${config[@]}"
  rm -rf "${work:?}/$name"
  archive "$name"
}
