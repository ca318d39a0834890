/* Stands in for libpmix 3.2. It is linked with the real library, which supplies all other functions. */
const char *PMIx_Get_version(void) { return "OpenPMIx 3.2.3"; }
