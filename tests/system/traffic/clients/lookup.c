/* Prints the first IPv4 address of each name, or why it has none. Built against musl. */
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>

int main(int argc, char **argv) {
    for (int i = 1; i < argc; i++) {
        struct addrinfo hints = {.ai_family = AF_INET}, *found;
        int error = getaddrinfo(argv[i], NULL, &hints, &found);
        if (error) {
            fprintf(stderr, "%s: %s\n", argv[i], gai_strerror(error));
            return 1;
        }
        puts(inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
        freeaddrinfo(found);
    }
    return 0;
}
