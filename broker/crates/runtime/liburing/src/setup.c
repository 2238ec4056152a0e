/* The file of this name that glommio bundles: see ../configure. */
#include "bundled/setup.c"
