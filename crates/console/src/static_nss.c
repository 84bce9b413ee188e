/* Keeps a statically linked glibc from loading the host's NSS modules.
 *
 * Even a static glibc opens the modules that /etc/nsswitch.conf names, such as `myhostname` or
 * `resolve`. They bring in the host's own glibc, and a program with two different ones crashes. The
 * services `files` and `dns` are built in, and read /etc/hosts and /etc/resolv.conf as usual. So the
 * program uses only those, as a static Go program does.
 *
 * build.rs compiles this file into static programs only. It is C because the workspace avoids
 * `unsafe`, and a constructor because it must run before any thread does. */

#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "static programs need glibc 2.34 or later: older ones load modules even to read /etc/hosts"
#endif

__attribute__((constructor)) static void use_built_in_name_services(void) {
    __nss_configure_lookup("hosts", "files dns");
    /* Without HOME, the home directory is looked up. */
    __nss_configure_lookup("passwd", "files");
}
